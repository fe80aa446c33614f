"""Starting, observing, saving and restoring a node."""
