"""The job core: what is known of a job, and what follows from that. Pure."""
