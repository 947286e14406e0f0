"""The resources and the writes that managed_fields.py compares."""
