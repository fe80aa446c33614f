lists: padded
empty-map: true
file-names: false
