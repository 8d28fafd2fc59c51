"""Find state that a training script carries from step to step and has not registered."""
