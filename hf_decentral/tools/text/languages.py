"""Recognize a language by its code or name, as flags, tokenizers and the headers of tables write it."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Sequence
from functools import lru_cache
from typing import NamedTuple

UNKNOWN = "und"  # ISO 639's code for an undetermined language
SOURCE = "source"
TARGET = "target"

# By ISO 639-1 code: the English name, and then other codes and names, in lower case and without accents.
_NAMES = {
    "af": "Afrikaans afr",
    "am": "Amharic amh",
    "ar": "Arabic ara arb",
    "bg": "Bulgarian bul",
    "bn": "Bengali ben bangla",
    "ca": "Catalan cat",
    "cs": "Czech ces cze cestina",
    "cy": "Welsh cym",
    "da": "Danish dan dansk",
    "de": "German deu ger deutsch allemand aleman",
    "el": "Greek ell gre",
    "en": "English eng englisch anglais ingles inglese engels",
    "eo": "Esperanto epo",
    "es": "Spanish spa espanol spanisch espagnol",
    "et": "Estonian est",
    "eu": "Basque eus",
    "fa": "Persian fas pes farsi",
    "fi": "Finnish fin suomi",
    "fr": "French fra fre francais franzosisch frances",
    "ga": "Irish gle",
    "gu": "Gujarati guj",
    "ha": "Hausa hau",
    "he": "Hebrew heb",
    "hi": "Hindi hin",
    "hr": "Croatian hrv",
    "hu": "Hungarian hun magyar",
    "id": "Indonesian ind",
    "is": "Icelandic isl",
    "it": "Italian ita italiano italienisch italien",
    "ja": "Japanese jpn jp 日本語",
    "kk": "Kazakh kaz",
    "km": "Khmer khm",
    "kn": "Kannada kan",
    "ko": "Korean kor",
    "lt": "Lithuanian lit",
    "lv": "Latvian lav lvs",
    "ml": "Malayalam mal",
    "mr": "Marathi mar",
    "ms": "Malay msa zsm",
    "ne": "Nepali nep npi",
    "nl": "Dutch nld dut nederlands",
    "no": "Norwegian nor nob nb norsk",
    "pa": "Punjabi pan",
    "pl": "Polish pol polski",
    "pt": "Portuguese por portugues",
    "ro": "Romanian ron rum romana",
    "ru": "Russian rus",
    "si": "Sinhala sin",
    "sk": "Slovak slk",
    "sl": "Slovenian slv",
    "sr": "Serbian srp",
    "sv": "Swedish swe svenska",
    "sw": "Swahili swa swh",
    "ta": "Tamil tam",
    "te": "Telugu tel",
    "th": "Thai tha",
    "tl": "Tagalog tgl",
    "tr": "Turkish tur turkce",
    "uk": "Ukrainian ukr",
    "ur": "Urdu urd",
    "vi": "Vietnamese vie",
    "yo": "Yoruba yor",
    "zh": "Chinese zho chi cmn mandarin 中文",
    "zu": "Zulu zul",
}
_CODES = {word.lower(): code for code, names in _NAMES.items() for word in (code, *names.split())}
_SIDES = {
    **dict.fromkeys(("source", "src", "input", "original"), SOURCE),
    **dict.fromkeys(("target", "tgt", "trg", "output", "translation", "translated", "reference"), TARGET),
}
# Any other word makes a column something else, such as `english_url`.
_FILLERS = {"text", "sentence", "sent", "word", "phrase", "segment", "line", "simplified", "traditional"}
_SHORT_CODES = "|".join(code for code in _CODES if len(code) <= 3)
# A code with its region or script: en-US, es_419, zho_Hans.
_TAG = re.compile(
    rf"(?<![a-z])({_SHORT_CODES})[-_](Latn|Cyrl|Arab|Deva|Han[gst]|Jpan|[a-z]{{2}}|\d{{3}})(?![a-z])",
    re.IGNORECASE | re.ASCII,
)

# Frequent words that other languages hardly have.
_FUNCTION_WORDS = {
    "en": "the and with you your this that not are it from have has what can will when",
    "de": "und nicht ist ein eine einen sie ich wir mit zu auf für von wird werden sich auch kann dem sind",
}
_MIN_SHARE_WITH_FUNCTION_WORDS = 0.2
_MIN_SENTENCE_WORDS = 4


class ColumnLabel(NamedTuple):
    """What a column's name says: its language's code, and whether it is the `SOURCE` or the `TARGET`."""

    language: str | None = None
    side: str | None = None


@lru_cache(maxsize=1024)  # readers of JSON ask for each row
def parse_column_name(name: str) -> ColumnLabel:
    """Return what a name such as ``fra``, ``en-US``, ``source_en`` or ``French sentences`` says."""
    if name.endswith((".", "!", "?")):  # a sentence, such as "Hi." in a table without a header
        return ColumnLabel()
    name = _TAG.sub(_drop_region, name)
    name = re.sub(r"(?<=[a-z])(?=[A-Z])", " ", name)
    name = re.sub(r"[\u0300-\u036f]", "", unicodedata.normalize("NFKD", name))
    name, _, remark = name.lower().partition("(")
    languages = set()
    side = None
    for word in re.findall(r"[^\W_]+", name):
        singular = word.removesuffix("s")
        if word in _CODES:
            languages.add(_CODES[word])
        elif singular in _SIDES:
            side = _SIDES[singular]
        elif singular not in _FILLERS:
            return ColumnLabel()
    if len(languages) > 1:
        return ColumnLabel()
    # The remark may be a region, as in "English (CA)", or the language, as in "Source (English)".
    in_remark = parse_column_name(remark) if remark else ColumnLabel()
    return ColumnLabel(languages.pop() if languages else in_remark.language, side or in_remark.side)


def _drop_region(tag: re.Match[str]) -> str:
    """Return the language of a tag. Leave a pair of languages whole, such as ``de-en``."""
    language = _CODES[tag[1].lower()]
    return tag[1] if _CODES.get(tag[2], language) == language else tag[0]


def identify_language(name: str) -> str | None:
    """Return the two-letter code of a language's code or name, or None if it is not recognized."""
    return parse_column_name(name).language


def get_code_with_region(name: str) -> str | None:
    """Return the language as `identify_language` does, but keep a tag whole: ``pt_BR`` for ``pt-BR``."""
    language = identify_language(name)
    if language and _TAG.fullmatch(name):
        return name.replace("-", "_")
    return language


def strip_region(code: str) -> str:
    """Return a code in lower case and without its region: ``de`` for ``de_DE``."""
    return re.split("[_-]", code.lower())[0]


def get_language_name(language: str) -> str:
    """Return a language's English name; the text as it is if it is not recognized."""
    if language == UNKNOWN:
        return "an unnamed language"
    code = identify_language(language)
    return _NAMES[code].split()[0] if code else language


def describe_direction(source_lang: str, target_lang: str) -> str:
    """Return a phrase such as "English to French"."""
    source = get_language_name(source_lang)
    target = get_language_name(target_lang)
    if source == target and source_lang != target_lang:  # two regions of one language
        return f"{source_lang} to {target_lang}"
    return f"{source} to {target}"


def is_written_in(language: str, sentences: Sequence[str]) -> bool:
    """Return whether enough of the sentences have frequent words of ``language``, ``en`` or ``de``."""
    words = set(_FUNCTION_WORDS[language].split())
    count = sum(not words.isdisjoint(re.findall(r"\w+", sentence.lower())) for sentence in sentences)
    return count > _MIN_SHARE_WITH_FUNCTION_WORDS * len(sentences)


def is_latin_word_list(entries: Sequence[str]) -> bool:
    """Return whether most entries are in Latin letters, and too short to have a language's frequent words."""
    short = [text for text in entries if len(text.split()) < _MIN_SENTENCE_WORDS]
    count = sum(bool(re.search("[A-Za-z]", text)) for text in short)
    return count > len(entries) / 2


def is_east_asian(sentences: Sequence[str]) -> bool:
    """Return whether most of the sentences have Chinese, Japanese or Korean characters."""
    count = sum(bool(re.search("[\u3040-\u30ff\u4e00-\u9fff\uac00-\ud7a3]", text)) for text in sentences)
    return count > len(sentences) / 2
