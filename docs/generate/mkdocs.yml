# `make docs`. MkDocs refuses a configuration at the top of the folder that it builds.
site_name: gridctl
docs_dir: ..
site_dir: ../../build/site
use_directory_urls: false # so that the pages also open from the disk
exclude_docs: |
  /generate/
  /*.py
  /pictures/*.py
  __pycache__/

theme:
  name: material
  font: false # it would come from Google
  features: [navigation.tabs, navigation.footer, navigation.top, content.code.copy, search.highlight, toc.follow]
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default, primary: blue grey}
    - {media: "(prefers-color-scheme: dark)", scheme: slate, primary: blue grey}
extra_css: [pictures/site.css]

plugins:
  - search:
      separator: '[\s\-.,/=\[\]`"]+'

markdown_extensions:
  - tables
  - pymdownx.highlight
  - pymdownx.superfences
  - toc: {permalink: true, toc_depth: 3}

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

nav:
  - Home: index.md
  - Start:
      - start/install.md
      - start/try-it.md
      - start/concepts.md
      - start/when-a-rank-dies.md
  - Train:
      - train/launch.md
      - train/my-jobs.md
      - train/clouds.md
      - train/levels.md
      - train/frameworks.md
      - train/plain-loop.md
      - train/own-loop.md
      - train/launchers.md
      - train/sizes.md
      - train/containers.md
      - train/gpus.md
      - train/checkpoints.md
      - train/proofs.md
      - train/quorum.md
  - Operate:
      - operate/on-call.md
      - operate/swap.md
      - operate/recover.md
      - operate/unattended.md
      - operate/troubles.md
      - operate/maintenance.md
      - operate/console.md
      - operate/diagnose.md
      - operate/history.md
      - operate/costs.md
  - Deploy:
      - deploy/systemd.md
      - deploy/kubernetes.md
      - deploy/slurm.md
      - deploy/network.md
      - deploy/paging.md
      - deploy/policy.md
      - deploy/availability.md
  - Security:
      - security/threat-model.md
      - security/people-and-tenants.md
      - security/keys-and-attestation.md
  - Internals:
      - internals/architecture.md
      - internals/protocol.md
      - internals/formats.md
      - internals/detection.md
      - internals/benchmarks.md
  - Reference:
      - reference/commands.md
      - reference/configuration.md
      - reference/variables.md
      - reference/refusal-codes.md
      - reference/findings.md
      - reference/telemetry.md
      - reference/metrics.md
      - reference/routes.md
      - reference/sql-views.md
      - reference/limits.md
      - reference/frameworks.md
      - reference/crash-matrix.md
      - reference/detection-results.md
