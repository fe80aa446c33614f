lists: numbered
empty-map: true
file-names: false
