"""What agents and runners start as processes: a spare, a checkpoint's trial, a rehearsal's job."""
