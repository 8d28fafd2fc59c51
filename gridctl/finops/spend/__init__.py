"""What failures will cost: the forecast, and restart against hot-swap."""
