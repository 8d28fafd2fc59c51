"""Parsers and formats that the agent and gridctl share."""
