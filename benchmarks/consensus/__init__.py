"""The consensus model from rounded differences, beside the exact mean."""
