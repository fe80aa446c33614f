# Publishes the environment `production` of config/.kvnode.yml, for which environments/ is an
# example. Save this file as .github/workflows/config.yml.
#
#   a pull request    validates the files, saves a plan, and shows it in a comment
#   its merge         publishes that plan, or fails if the store has changed since
#   every night       fails if the store differs from the files
#
# Set these up first:
#
#   users             ci-read may read /production/, and ci-write may also write it
#   variables         KVNODE_ENDPOINTS, which the runner must reach; KVNODE_CA, the CA's certificate;
#                     KVNODE_WHEEL, the URL of the file from `make wheel`, built with Python 3.15
#   a secret          READ_PASSWORD
#   an environment    production, which only main may use, with the secret WRITE_PASSWORD
#   a rule for main   requires a review, the check "plan", and a branch that is up to date
#
# WHO CAN READ THE PLAN: everyone who can read this repository, because the plan is an artifact. In a
# public repository, that is everyone with an account. It holds the new values of the keys that it
# adds or changes, including any that you decrypt here. On etcd, it also holds hashes of the stored
# values. Those give away a weak password, and so does the digest in the log of "publish". The
# comment has keys, authors, their messages, and the values that SHOWN names. Whoever can push a
# branch can read /production/ itself, with READ_PASSWORD. A pull request from a fork gets no
# secrets, so its check fails.
#
# The check also fails if a pull request would delete more than MAX_DELETES keys. To confirm that
# you mean it, put a line such as "Max-Deletes: 12" into its description.
#
# If "publish" refuses the plan, open a new pull request. An empty commit is enough.
name: Configuration

on:
  pull_request:
    branches: [main]
    types: [opened, reopened, synchronize, edited]
  push:
    branches: [main]
  schedule:
    - cron: "17 3 * * *"

permissions:
  contents: read

defaults:
  run:
    shell: bash

env:
  KVNODE_ENDPOINTS: ${{ vars.KVNODE_ENDPOINTS }}
  CA: ${{ vars.KVNODE_CA }}
  WHEEL: ${{ vars.KVNODE_WHEEL }}
  GH_REPO: ${{ github.repository }}
  # A pull request can edit .kvnode.yml, but not get past these flags.
  TARGET: --env-dir config --env production --prefix /production/ --exclude optional:manual/
  MAX_DELETES: 10
  # The keys whose values are not secret. All others are masked, also new ones.
  SHOWN: web/port,web/languages

jobs:
  plan:
    # An edit of the description after the merge must not replace the reviewed plan.
    if: github.event_name == 'pull_request' && github.event.pull_request.state == 'open'
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    concurrency:      # the last comment must belong to the last plan
      group: plan-${{ github.ref }}
      cancel-in-progress: true
    permissions:
      contents: read
      pull-requests: write
    steps:
      - &checkout
        uses: actions/checkout@v7
        with:
          persist-credentials: false
      - &python
        uses: actions/setup-python@v7
        with:
          python-version: "3.15"
      - &install
        name: Install kvnode
        run: |
          pip install "kvnode[import] @ $WHEEL"
          echo "$CA" > "$RUNNER_TEMP/ca.pem"
          echo "KVNODE_CACERT=$RUNNER_TEMP/ca.pem" >> "$GITHUB_ENV"
      - name: Validate
        run: kvnode validate --env-dir config --all-envs
      - name: Plan
        env:
          KVNODE_USER: ci-read
          KVNODE_PASSWORD: ${{ secrets.READ_PASSWORD }}
          DESCRIPTION: ${{ github.event.pull_request.body }}
        run: |        # status 1 means that there are changes
          limit=$(sed -nE 's/^\s*Max-Deletes:\s*([0-9]+)\s*$/\1/Ip' <<< "$DESCRIPTION" | tail -n 1)
          kvnode diff $TARGET --max-deletes "${limit:-$MAX_DELETES}" \
            --save "$RUNNER_TEMP/production.plan" --show-values-of "$SHOWN" -w markdown \
            | tee "$RUNNER_TEMP/comment.md" > "$GITHUB_STEP_SUMMARY" || test $? = 1 || {
            echo 'To pass --max-deletes N, put the line "Max-Deletes: N" into the description.'
            exit 1
          }
          if [ -n "$limit" ]; then      # the description can hide that line in an HTML comment
            printf '\n**The description allows %s deletions.**\n' "$limit" >> "$RUNNER_TEMP/comment.md"
          fi
          # A comment's size is limited, so the job's log gets the whole plan.
          kvnode import --plan "$RUNNER_TEMP/production.plan" --dry-run --show-values-of "$SHOWN"
      # The name ties the plan to these files. A merge with other files finds no plan.
      - name: Name the plan
        run: echo "PLAN=plan-$(git rev-parse HEAD:config)" >> "$GITHUB_ENV"
      - uses: actions/upload-artifact@v7
        with:
          name: ${{ env.PLAN }}
          path: ${{ runner.temp }}/production.plan
          if-no-files-found: error
          overwrite: true
          retention-days: 14
      - name: Comment
        env:
          GH_TOKEN: ${{ github.token }}
          NUMBER: ${{ github.event.pull_request.number }}
        run: gh pr comment "$NUMBER" --body-file "$RUNNER_TEMP/comment.md"

  publish:
    if: github.event_name == 'push'
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    environment: production
    permissions:
      actions: read
      contents: read
      pull-requests: read
    steps:
      - *checkout
      - *python
      - *install
      - name: Download the reviewed plan
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          head=$(gh api "repos/$GH_REPO/commits/$GITHUB_SHA/pulls" --jq '.[0].head.sha // empty')
          run=$(gh run list --workflow config.yml --event pull_request --status success \
            --commit "${head:?this commit has no pull request}" \
            --json databaseId --jq '.[0].databaseId // empty')
          gh run download "${run:?the pull request has no plan}" \
            --name "plan-$(git rev-parse HEAD:config)" --dir "$RUNNER_TEMP"
      - name: Publish
        env:
          KVNODE_USER: ci-write
          KVNODE_PASSWORD: ${{ secrets.WRITE_PASSWORD }}
          MESSAGE: ${{ github.event.head_commit.message }}
        # Any branch can upload an artifact. So the plan must make the same changes as the merged
        # files would, with the flags of the step "Plan". `sed` drops the revision and the options,
        # which may differ. That step has already checked the number of deletions.
        run: |
          plan=$RUNNER_TEMP/production.plan
          kvnode import --plan "$plan" --dry-run --show-values -w json | sed 1d > "$plan.planned"
          kvnode diff $TARGET --max-deletes 100% --show-values -w json \
            | sed 1d > "$plan.merged" || test $? = 1
          if ! cmp -s "$plan.planned" "$plan.merged"; then
            echo "The plan does not match the merged files."
            exit 1
          fi
          kvnode import --plan "$plan" --message="$MESSAGE"

  drift:
    if: github.event_name == 'schedule'
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - *checkout
      - *python
      - *install
      - name: Compare
        env:
          KVNODE_USER: ci-read
          KVNODE_PASSWORD: ${{ secrets.READ_PASSWORD }}
        run: |
          kvnode diff $TARGET --max-deletes "$MAX_DELETES" --show-values-of "$SHOWN" -w markdown \
            | tee "$GITHUB_STEP_SUMMARY"
