"""What several commands use to print: responses, tables, messages and progress bars."""
