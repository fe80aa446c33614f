"""The last stage: makes sorted records, and notes the files that gave none."""
