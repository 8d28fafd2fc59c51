"""Find out how the processes of ranks ended, although the agent is not their parent."""
