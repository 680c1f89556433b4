"""For `test_sequences.py`: `plan` draws events, `events` causes them, and `audit` judges the list of losses."""
