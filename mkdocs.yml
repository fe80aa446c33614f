# `make docs` builds this site. tools/docs_site.py adds the navigation, so no page is listed here.
site_name: kvnode
site_description: A replicated key-value store for configuration, with etcd's API.
site_dir: build/site
strict: true
hooks: [tools/docs_site.py]
not_in_nav: /index.md
extra_css: [site.css]

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

theme:
  name: material
  custom_dir: tools/docs_theme
  font: false               # the site loads nothing from other hosts
  icon:
    logo: material/database-clock
  features:
    - content.code.copy
    - navigation.footer
    - navigation.indexes
    - navigation.prune
    - navigation.sections
    - navigation.tabs
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      toggle: {icon: material/weather-night, name: Switch to dark colours}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      toggle: {icon: material/weather-sunny, name: Switch to light colours}

plugins: []                 # turns the theme's search off, because Pagefind replaces it

markdown_extensions:
  - toc:
      permalink: true
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}   # as on GitHub
