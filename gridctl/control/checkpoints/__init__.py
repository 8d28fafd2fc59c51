"""The controller's side of checkpoints: list, verify, restore and remove them."""
