"""Lets a rank's disk cache, and the pins on it, outlive its engine. DESIGN.md gives the reasons."""
