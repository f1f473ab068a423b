#!/bin/sh
# Makes sure that .interop/lint is a virtual environment with what checks the Python sources,
# and what the client in clients/python and its tests need.
"$(dirname "$0")/need-python.sh" || exit
exec "$(dirname "$0")/venv.sh" lint ruff==0.17.9 mypy==2.5.0 httpx==0.29.0 flit_core==4.2.0
