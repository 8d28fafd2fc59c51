"""What the CLI, the console and notifications show, and its formats."""
