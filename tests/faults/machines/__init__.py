"""Other people's machines: missing system calls and files, little address space, other locales."""
