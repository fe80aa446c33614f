"""`make fuzz-guided`: coverage-guided fuzzing under the sanitizers, with atheris."""
