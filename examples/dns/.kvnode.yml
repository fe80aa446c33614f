json-depth: 1
