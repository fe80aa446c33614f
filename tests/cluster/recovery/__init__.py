"""Members that lag, or whose data or disk has failed, and how they come back."""
