"""The controller's side of checkpoints: what there is (survey), trying one (trials), all else (curator)."""
