"""The alphabet of the property tests."""

from hypothesis import strategies as st

# The default of st.text(), for which Hypothesis takes seconds to try every code point in UTF-8.
CHARACTERS = st.characters(exclude_categories=["Cs"])
