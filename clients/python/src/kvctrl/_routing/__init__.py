"""The parts of the production-stack wrapper. DESIGN.md explains how they fit together."""
