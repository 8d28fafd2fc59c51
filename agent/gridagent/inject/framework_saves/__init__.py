"""Have Trainer and Lightning save for gridctl in their own formats, where no adapter runs."""
