"""Look at the training processes of this machine from outside, whoever has started them."""
