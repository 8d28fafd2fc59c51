"""Keep such a process from reporting to trackers and from uploading."""
