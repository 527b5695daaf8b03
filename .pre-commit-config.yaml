# The fast checks of `make lint`. Enable them with `pre-commit install`.
# They use the programs that `make lint` installs, so the two agree.
repos:
  - repo: local
    hooks:
      - id: ruff-check
        name: ruff check
        entry: .venv/bin/ruff check --fix --force-exclude
        language: system
        types_or: [python, pyi, jupyter]
      - id: ruff-format
        name: ruff format
        entry: .venv/bin/ruff format --force-exclude
        language: system
        types_or: [python, pyi, jupyter]
      - id: import-linter
        name: import-linter
        entry: .venv/bin/lint-imports --no-logo --no-cache
        language: system
        files: ^(lightning_gossip/|\.importlinter$)
        pass_filenames: false
