"""Shows the results of a run, in the terminal, as an HTML page or as Markdown."""
