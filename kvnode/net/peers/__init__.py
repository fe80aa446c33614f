"""The connections between the members of a cluster, and the frames that cross them."""
