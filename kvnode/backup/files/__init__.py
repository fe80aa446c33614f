"""The files of an archive: their names, their encoding, and where they are stored."""
