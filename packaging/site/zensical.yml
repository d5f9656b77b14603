# Settings of Zensical. build.js adds the navigation, and copies them to target/site-build.
site_name: proglog
docs_dir: pages
site_dir: site
use_directory_urls: false
extra_css: [style.css]
theme:
  # Use the system's fonts, so that the site loads nothing from other hosts.
  font: false
  logo: demo/icon.svg
  favicon: demo/icon.svg
  features: [content.code.copy, navigation.footer, navigation.indexes, search.highlight]
  palette:
    - { media: "(prefers-color-scheme: light)", scheme: default }
    - { media: "(prefers-color-scheme: dark)", scheme: slate }
markdown_extensions:
  - attr_list
  - sane_lists
  - tables
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true
      toc_depth: 5
      # The same anchors as on GitHub.
      slugify: !!python/object/apply:pymdownx.slugs.slugify { kwds: { case: lower } }
