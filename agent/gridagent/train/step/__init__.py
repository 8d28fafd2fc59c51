"""Run a training step so that it can be aborted and repeated."""
