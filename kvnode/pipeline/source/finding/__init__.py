"""The first stage: finds the files of a source, and the options that their folders set."""
