# For tests/cluster/versions/test_last_importer.py: the commands whose status or stored keys differ
# from those of 0.10, by the rule that has changed, and by the title of their case.

A pattern of keys must match, also in case, and a store takes no options of files:
  a first import needs optional patterns too:
  - import c --prefix /p/ --prune
  a mistyped pattern in a first import:
  - import a.yml --prefix /p/ --prune --exclude secret/**,optional:manual
  a pattern that starts with a wildcard must match too:
  - export --prefix /p/ --exclude **/pasword
  - import a.yml --prefix /p/ --prune --exclude */manual/**
  - diff a.yml --prefix /p/ --show-values-of */pasword
  a key that a pattern misses only by case:
  - import a.yml --prefix /p/ --exclude *password*
  - validate c
  - import a.yml --prefix /p/ --exclude manual --prune
  - export --prefix /p/ --exclude manual
  - revert {last} --prefix /p/ --exclude manual
  - rollback --prefix /p/ --at 1 --allow-empty --exclude manual
  a mistyped pattern for a named file:
  - import c/db.yml --prefix /p/
  - import c/db.yml --prefix /p/ --prune
  options of files with another store:
  - import --source-endpoints {url} --source-prefix /p/ --prefix /q/ --lists numbered
  - import --source-endpoints {url} --source-prefix /p/ --prefix /q/ --override

Every deleted key counts toward a limit that is given:
  each deleted key counts toward a limit that is given:
  - import a.yml --prefix /p/ --lists numbered --max-deletes 2

A bare name over earlier data is refused:
  a bare name over earlier data:
  - import base.yml prod.yml --override

A named file can't be a layer over a folder's file:
  a named file over a folder:
  - import base prod/web.yaml --override --prefix /p/
  - import base prod.yml --override --prefix /p/
  - import prod.yml base --override --prefix /p/

A layer can't change a name that a remaining value has used:
  a layer changes a name that an earlier value has used:
  - import .env .env.production --override
  - import .env gone.yml --override
  - import .env row.jsonl --override

A .env must be named or ignored:
  a .env among settings:
  - import base --prefix /p/
  - import base base/.env --prefix /q/ --ignore /eu/.env

A profile's file holds later documents of its base file:
  the files of Spring's profiles in a folder:
  - import c --documents dev --override --prefix /p/
  - import c --documents dev --override --no-file-names --prefix /q/
  - validate c --documents prod,eu --override --show-values
  - validate c --documents eu,prod --override --show-values
  - validate c --documents dev
  - validate c --show-keys
  - validate c --override --show-keys
  a profile's file has the exclusions of its base file, and others are not consulted:
  - import c/application-dev.yml --documents dev --prefix /p/
  - validate c --documents dev
  the files of another program's profiles in a folder:
  - import c --documents dev --override --prefix /p/
  - import c --documents dev --override --prefix /p/ --ignore cart-prod.yml
  - validate --env dev
  - import c/cart.yml c/cart-dev.yml --documents dev --override --prefix /q/

A setting must fit the spelling and the levels of the stored keys:
  a stored key in another spelling:
  - import a.yml --prefix /p/
  a name with slashes keeps the stored levels:
  - import fix.yml --prefix /p/

A file may have only comments, and a parent's patterns hold below it:
  a layer that has only comments:
  - import base prod --override
  - import base prod --override
  - import base prod --override
  - import base prod --override
  - import base prod --override
  the patterns of a folder above the source:
  - import c --prefix /p/
  - import c --prefix /p/
  - import c/db.yml --prefix /q/
  - import c/secret.yml --prefix /q/
  the patterns above the source hold for an environment:
  - import --env-dir c --env p
  options above the source that can't be used:
  - import c --prefix /p/
  - import c --prefix /p/
  - import c --prefix /p/

An export or an undo leaves an environment's excluded keys alone:
  a pattern that only holds back the source's keys:
  - export --env p
  - revert {last} --env p
  - rollback --env p --at {last}
  a prefix inside the environment narrows it:
  - export --env p --prefix /p/cart/
  - export --env p --prefix /p/cart/ --exclude cart/a,b
  - rollback --env p --prefix /p/cart --at 1 --allow-empty
  beside its file, an environment's prefix carries its exclusions:
  - revert {last}
  - import - --format yaml --prefix /p/ --prune --max-deletes 9
  - rollback --prefix /p/ --at 1 --allow-empty
  - rollback --prefix / --at 1 --allow-empty

validate lists origins:
  a diff names the origin of each value:
  - validate base prod --override --show-keys
  - validate base prod --override --show-values-of web/*

An environment can state its cluster:
  each environment has its cluster:
  - validate --all-envs
  - import --env there
  - diff --env here
  - import --env here
  - import --env here

A table with a log is refused, and so is an export as a table:
  tables of Delta Lake, Hudi and Iceberg:
  - import hudi --key-template {sku} --ignore eu/
  - import delta --key-template {sku} --ignore _delta_log/
  - import ice --key-template {sku} --ignore metadata/
  - import ice/data --key-template {sku}
  - import hudi/eu --key-template {sku}
  - import delta/a.csv --key-template {sku}
  - import lake --key-template {sku}
  an export to a file that is named as a table:
  - export --prefix /p/ -o x.parquet
  - export --prefix /p/ -o x.CSV.gz
