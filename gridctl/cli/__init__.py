"""The command line. It queries the controller and prints the results; it makes no decisions."""


def main() -> None:
    """Run the console script `gridctl`."""
    from gridctl.cli.app import invoke

    invoke()
