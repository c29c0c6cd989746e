# scripts/docs builds the site. Its pages and navigation come from docs/README.md, through the hook.
site_name: p2pkv
site_dir: build/site
strict: true
hooks:
  - scripts/docs_hooks.py
extra_css: [docs/site.css]
watch: [README.md, p2pkv]

validation:
  anchors: warn
  absolute_links: warn
  unrecognized_links: warn
  omitted_files: warn

theme:
  name: material
  font: false
  # Without a second sidebar (toc.integrate), 100 columns of code fit the page.
  features: [toc.integrate, navigation.tabs, navigation.footer, content.code.copy, search.highlight]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
    - media: "(prefers-color-scheme: dark)"
      scheme: slate

markdown_extensions:
  - toc:
      permalink: true
      # These anchors are the same as GitHub's.
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}
  - pymdownx.highlight:
      pygments_lang_class: true
  - pymdownx.superfences:
      custom_fences:
        - name: mermaid
          class: mermaid
          format: !!python/name:pymdownx.superfences.fence_code_format

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [.]
          options:
            allow_inspection: false
            docstring_style: null
            extensions: [scripts/docs_hooks.py:DefaultValues]
            filters: ["!^_"]
            heading_level: 3
            inherited_members: true
            members_order: source
            merge_init_into_class: true
            separate_signature: true
            line_length: 80
            show_bases: false
            show_overloads: false
            show_root_heading: true
            show_signature_annotations: true
            show_source: false
