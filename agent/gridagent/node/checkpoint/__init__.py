"""The checkpoint server: a torch-free child of the agent that encrypts, encodes, stores and reads them."""
