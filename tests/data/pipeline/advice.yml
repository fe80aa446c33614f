# Cases for tests/integration/pipeline/test_advice.py.
#
# `kvnode import ARGUMENTS` prints `advice` and exits with `status`. To follow the advice, the test
# runs the shell command `repair`, and imports again, with `new_arguments` if there are any. That
# must give the `expected` keys, and no warning.

- advice: add a field to --key-template
  files: {a.csv: "a,b\nx,1\nx,2"}
  arguments: a.csv --key-template {a}
  status: 3
  new_arguments: a.csv --key-template {a}/{b}
  expected: {x/1: '{"a":"x","b":"1"}', x/2: '{"a":"x","b":"2"}'}

- advice: such as a row number
  files: {a.csv: "a\nx\nx"}
  arguments: a.csv
  status: 3
  repair: printf 'n,a\n1,x\n2,x' > a.csv
  new_arguments: a.csv --key-template {n}
  expected: {"1": '{"n":"1","a":"x"}', "2": '{"n":"2","a":"x"}'}

- advice: must be the header
  files: {a.csv: "1,x\n2,x"}
  arguments: a.csv
  status: 3
  repair: sed -i '1i n,a' a.csv
  new_arguments: a.csv --key-template {n}
  expected: {"1": '{"n":"1","a":"x"}', "2": '{"n":"2","a":"x"}'}

- advice: --key-template reads CSV
  files: {c/a.csv: "a\nx"}
  arguments: c
  status: 6
  new_arguments: c --key-template {a}
  expected: {x: '{"a":"x"}'}

- advice: CSV needs --key-template
  files: {c/a.csv: "a\nx", c/b.yml: "c: 1"}
  arguments: c
  status: 6
  new_arguments: c --key-template {a}
  expected: {x: '{"a":"x"}', b/c: "1"}

- advice: give the key-template only to the tables, under `files` in .kvnode.yml
  files: {c/a.csv: "a\nx", c/b.json: '{"c": 1}'}
  arguments: c --key-template {a}
  status: 3
  repair: "echo \"files: {a.csv: {key-template: '{a}'}}\" > c/.kvnode.yml"
  new_arguments: c
  expected: {x: '{"a":"x"}', b/c: "1"}

- advice: or rename it to end in .yml
  files: {c/a.csv: "a\nx", c/b.json: '{"c": [{"d": 1}]}'}
  stored: {/p/gone: x, /p/x: x}
  arguments: c --key-template {a} --prefix /p --prune
  status: 3
  repair: mv c/b.json c/b.yml
  expected: {/p/x: '{"a":"x"}', /p/b/c: '[{"d":1}]'}

- advice: that is only [], rename it to end in .yml
  files: {c/b.json: "[]"}
  stored: {/p/gone: x, /p/b: x}
  arguments: c --prefix /p --prune
  status: 3
  repair: mv c/b.json c/b.yml
  expected: {/p/b: "[]"}

- advice: if that is intended, add --allow-empty
  files: {c/a.csv: "a\nx", c/b.csv: a}
  stored: {/p/gone: x, /p/x: x}
  arguments: c --key-template {a} --prefix /p --prune
  status: 3
  new_arguments: c --key-template {a} --prefix /p --prune --allow-empty
  expected: {/p/x: '{"a":"x"}'}

- advice: field names in braces
  files: {a.csv: "a\nx"}
  arguments: a.csv --key-template a
  status: 128
  new_arguments: a.csv --key-template {a}
  expected: {x: '{"a":"x"}'}

- advice: put the key-template in quotes
  files: {c/a.csv: "a\nx", c/.kvnode.yml: "key-template: {a}"}
  arguments: c
  status: 6
  repair: sed -i 's/{a}/"&"/' c/.kvnode.yml
  expected: {x: '{"a":"x"}'}

- advice: move them there
  files: {c/d/a.yml: "b: [x]", c/d/.kvnode.yml: "lists: numbered"}
  arguments: c
  status: 6
  repair: mv c/d/.kvnode.yml c
  expected: {d/a/b/0: x}

- advice: import this folder by itself
  files: {c/d/a.yml: "b: [x]", c/d/.kvnode.yml: "lists: numbered"}
  arguments: c
  status: 6
  new_arguments: c/d
  expected: {a/b/0: x}

- advice: rename this file
  files: {c/a.yml: "b: [x]", c/.kvnode.yaml: "lists: numbered"}
  arguments: c
  status: 6
  repair: mv c/.kvnode.yaml c/.kvnode.yml
  expected: {a/b/0: x}

- advice: another .kvnode.yml; remove one
  files: {c/a.yml: "b: [x]", c/.kvnode.yml: "lists: numbered"}
  arguments: c --lists json
  status: 6
  new_arguments: c
  expected: {a/b/0: x}

- advice: makes a loop; remove it
  files: {c/a.env: b=x}
  prepare: ln -s . c/loop
  arguments: c
  status: 6
  repair: rm c/loop
  expected: {a/b: x}

- advice: if you trust it, add --allow-links
  files: {c/a.env: b=x}
  prepare: mkdir c/d && for n in $(seq 20); do ln -s d c/$n; done
  arguments: c
  status: 6
  new_arguments: c --allow-links
  expected: {a/b: x}

- advice: give --format (jsonl, csv, parquet, yaml
  files: {a: "b: x"}
  arguments: a
  status: 6
  new_arguments: a --format yaml
  expected: {b: x}

- advice: check the file's name or --format
  files: {a.properties: "b:\n  c: x"}
  arguments: a.properties
  status: 3
  new_arguments: a.properties --format yaml
  expected: {b/c: x}

- advice: save it as a file
  files: {a: x}
  arguments: "- --format files"
  status: 3
  new_arguments: a --format files
  expected: {a: x}

- advice: --json-depth 0 needs a folder
  files: {c/a.yml: "b: x"}
  arguments: c/a.yml --json-depth 0
  status: 3
  new_arguments: c --json-depth 0
  expected: {a: '{"b":"x"}'}

- advice: write true, false or a decimal number, or put it in quotes
  files: {a.yml: "b: yes\nc: 0644"}
  arguments: a.yml --exact
  status: 3
  repair: sed -i 's/yes/true/; s/0644/"&"/' a.yml
  expected: {b: "true", c: '"0644"'}

- advice: is read later; name the files in order
  files: {a.yml: "d: x", a-prod.yml: "d: z"}
  arguments: a-prod.yml a.yml --override
  status: 3
  new_arguments: a.yml a-prod.yml --override
  expected: {d: z}

- advice: would drop the keys below the first, so merge them
  files: {a.yml: "c: {d: x}\nc: {e: z}"}
  arguments: a.yml --override
  status: 3
  repair: "echo 'c: {d: x, e: z}' > a.yml"
  expected: {c/d: x, c/e: z}

- advice: remove that character
  files: {a.env: "c\u200b=x"}
  arguments: a.env
  status: 3
  repair: echo c=x > a.env
  expected: {c: x}

- advice: write both in the same way
  files: {a.yml: "c: {d: x}", b.yml: "c.d: z"}
  arguments: a.yml b.yml --override
  status: 3
  repair: "echo 'c: {d: z}' > b.yml"
  expected: {c/d: z}

- advice: it takes paths below a source folder
  files: {c/a.env: d=x, c/b.env: d=x}
  arguments: c --ignore c/b.env
  status: 128
  new_arguments: c --ignore b.env
  expected: {a/d: x}

- advice: and not files
  files: {c/a.env: d=x, c/b.env: d=x}
  arguments: c --exclude b.env
  status: 128
  new_arguments: c --ignore b.env
  expected: {a/d: x}

- advice: it takes keys below the prefix
  files: {c/a.env: d=x}
  stored: {/p/b/d: x}
  arguments: c --prefix /p --prune --exclude b.env
  status: 128
  new_arguments: c --prefix /p --prune --exclude b/**
  expected: {/p/a/d: x, /p/b/d: x}

- advice: --prune needs a --prefix
  files: {a.env: d=x}
  arguments: a.env --prune
  status: 128
  new_arguments: a.env --prune --prefix /p
  expected: {/p/d: x}

- advice: name a folder of keys with --prefix PREFIX
  files: {a.env: d=x}
  arguments: a.env shop/
  status: 6
  new_arguments: a.env --prefix shop/
  expected: {shop/d: x}

- advice: so repair it
  files: {c/a.env: d=x, c/b.env: ""}
  stored: {/p/a/d: x, /p/b/d: x}
  arguments: c --prefix /p --prune
  status: 3
  repair: echo d=x > c/b.env
  expected: {/p/a/d: x, /p/b/d: x}

- advice: --max-record-bytes
  files: {a.env: d=xx}
  arguments: a.env --max-record-bytes 2
  status: 3
  new_arguments: a.env --max-record-bytes 3
  expected: {d: xx}

- advice: a path outside the source
  files: {c/a.env: d=x}
  arguments: c --on-error skip --rejects c/rejects.jsonl
  status: 128
  new_arguments: c --on-error skip --rejects rejects.jsonl
  expected: {a/d: x}

- advice: a folder's schema starts with the names of its files
  files: {c/a.yml: "d: x", s.yml: "properties: {d: {type: string}}"}
  arguments: c --schema s.yml
  status: 128
  repair: "sed -i 's/.*/properties: {a: {&}}/' s.yml"
  expected: {a/d: x}

- advice: copy that part into $defs
  files: {a.yml: "d: x", s.yml: "properties: {d: {$ref: 't.yml'}}"}
  arguments: a.yml --schema s.yml
  status: 1
  repair: "sed -i 's|t.yml|#/$defs/t|; a $defs: {t: {type: string}}' s.yml"
  expected: {d: x}

- advice: so use `pattern`
  files: {a.yml: "d: x", s.yml: "properties: {d: {format: x}}"}
  arguments: a.yml --schema s.yml
  status: 0
  repair: sed -i s/format/pattern/ s.yml
  expected: {d: x}

- advice: --encoding windows-1252
  files: {}
  prepare: printf 'd=\200' > a.env
  arguments: a.env
  status: 3
  new_arguments: a.env --encoding windows-1252
  expected: {d: €}

- advice: --key-template '{key}' --value-field value
  files: {a.csv: "key,value\nport,80"}
  arguments: a.csv
  status: 3
  new_arguments: a.csv --key-template {key} --value-field value
  expected: {port: "80"}

- advice: the name of a Spring profile
  files: {a.yml: "d: x\n---\nspring.profiles: docker\nd: z"}
  arguments: a.yml --override
  status: 3
  new_arguments: a.yml --override --documents docker
  expected: {d: z, spring.profiles: docker}

- advice: write those that you need to c/d/.kvnode.yml
  files: {c/d/a.yml: "b: x", c/.kvnode.yml: "lists: numbered"}
  arguments: c/d
  status: 6
  repair: "echo 'lists: json' > c/d/.kvnode.yml"
  expected: {a/b: x}

- advice: put the value in single quotes
  files: {a.env: "d=${x}"}
  arguments: a.env
  status: 3
  repair: echo "d='\${x}'" > a.env
  expected: {d: "${x}"}
