"""The fourth stage, only with --override: merges the documents of settings into one tree.

Each document is a *layer* over the earlier ones, as prod.yml is over base.yml. Read `merging`
first. docs/reference/import.md has the rules for users, under "Layers".

    levels     arranges one layer by the paths of its settings
    merging    applies each layer to the result of the earlier ones
    checks     refuses a merge that its author probably did not mean
"""
