"""What every part of a gateway works with: its turns, links, and views of database and cluster."""
