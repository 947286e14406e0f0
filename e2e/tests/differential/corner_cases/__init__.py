"""Races and corner cases of the controllers and the scheduler, by subject. See outcomes.py."""
