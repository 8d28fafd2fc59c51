"""Tables, the heat map, plots and text layout."""
