"""The error for failures that a link notices itself, rather than gloo."""

LINK_FAILED = "the link between workers failed"
"""Begins the text of a :class:`LinkError`. Only the text survives torch's futures, which drop the class."""


class LinkError(RuntimeError):
    """Raised when a wait on a link times out, or a closed link is used.

    Callers treat it like gloo's errors for a broken connection, and raise an error for the user in its place.
    """

    def __str__(self) -> str:
        """Return the cause, after the words by which a quoted error is recognized."""
        return f"{LINK_FAILED}: {super().__str__()}"
