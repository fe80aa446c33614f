"""The second stage: turns the bytes of a file into text, or says why they are no text."""
