"""A made-up token of the Hub."""

TOKEN = "hf_" + "aBcDeFgH" * 4 + "iJ"
