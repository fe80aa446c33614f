"""Tests of the files in deploy/: the image, the chart, the systemd unit and the monitoring."""
