"""With --override, each document is a *layer* over the earlier ones. This stage merges them."""
