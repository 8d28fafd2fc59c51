"""What a job's processes and their node's agent share: the socket, the environment, job names."""
