"""Real nodes under kills, lost responses, failing disks, power cuts and attacks."""
