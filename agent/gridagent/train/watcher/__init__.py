"""The parts with which `frameworks/plain_loop.py` saves a training loop that nobody has changed."""
