"""Shows the results of a run, in the terminal or as an HTML page."""
