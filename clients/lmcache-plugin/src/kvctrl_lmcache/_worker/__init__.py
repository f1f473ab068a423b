"""A worker's settings, and how it joins and leaves the fleet."""
