"""Byte-order marks, which editors on Windows add to files."""


def without_marks(text: str) -> str:
    """A file that was joined from several can have marks in the middle, which the codec utf-8-sig would keep."""
    return text.replace("\ufeff", "")
