"""What a run prints about lost and joined ranks, without what depends on their timing."""

import re


def without_steps(text):
    """Remove the steps. That of a loss belongs to the rank that notices it, which may be behind or ahead."""
    return re.sub(r" at step [\d,]+", "", text)


def membership_changes(text):
    """Return the messages about changes of the members, in their order."""
    return re.findall(r"rank \d+ (?:lost|left|joined) .* go on", without_steps(text))
