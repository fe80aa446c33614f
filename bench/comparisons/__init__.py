"""The measurements of `make bench` and `make bench-large`. bench/groups.py lists them."""
