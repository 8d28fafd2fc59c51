"""What surrounds every view: header, tabs, frame and footer."""
