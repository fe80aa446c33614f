"""Turns the measurements of a run into a verdict. Nothing here formats a table or talks to a store.

Read `verdicts` first.

objectives    parses what the user demands, such as p99<10ms or p99<=+10%
pairs         says which measurements may be compared with which
intervals     estimates a ratio of two targets, with its confidence interval
verdicts      checks the objectives and the errors. Every output shows its `Assessment`.
"""
