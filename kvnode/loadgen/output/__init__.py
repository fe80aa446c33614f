"""Shows the results of a run, in the terminal, as an HTML page or as Markdown.

Read `summary` first, which has the tables and sentences that all three share.
`comparison` words how a target differs from its baseline.
"""
