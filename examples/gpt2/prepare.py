#!/usr/bin/env python3
"""Tokenize a text file for a job with data.format = "tokens". Needs only the standard library.

    prepare.py train TEXT --vocabulary 4096       trains a tokenizer and writes both files below
    prepare.py encode TEXT                        encodes with an existing tokenizer
    prepare.py decode TOKENS                      prints the text of a token file

    --tokenizer tokenizer.json   the merges, in the order they were learned
    --out train.tokens           token ids, each a little-endian u16

The tokenizer is a byte-level BPE like GPT-2's (Sennrich et al. 2016, Radford et al. 2019). The text is
split into pieces (a word with its leading space, a number, a run of punctuation, whitespace). Each
piece starts as a sequence of bytes, and the most frequent pair in the training text is merged
repeatedly. Ids 0 to 255 are the bytes, and each merge adds one id. The last id in the vocabulary is
<|endoftext|>, which --documents appends to each document (documents are separated by blank lines).
Any text can be encoded, and decoding restores it.
"""

import argparse
import bz2
import codecs
import collections
import gzip
import heapq
import itertools
import json
import lzma
import re
import sys
import zlib
from array import array
from collections.abc import Iterable, Iterator, Sequence

# GPT-2's pattern, using the character classes that `re` supports: letters, digits and the rest.
PIECE = re.compile(r"'(?:[sdmt]|ll|ve|re)| ?[^\W\d_]+| ?\d+| ?(?:[^\s\w]|_)+|\s+(?!\S)|\s+")
END = "<|endoftext|>"
Pair = tuple[int, int]


def pieces(text: str) -> Iterator[bytes]:
    return (piece.encode() for piece in PIECE.findall(text))


def train(text: str, vocabulary: int) -> list[Pair]:
    """Learn the merges, and return them in order as pairs of ids."""
    counts = collections.Counter(pieces(text))
    words = [list(piece) for piece in counts]
    weights = list(counts.values())
    pairs: collections.Counter[Pair] = collections.Counter()
    words_with_pair = collections.defaultdict(set)
    for number, word in enumerate(words):
        for pair in itertools.pairwise(word):
            pairs[pair] += weights[number]
            words_with_pair[pair].add(number)
    # Take the most frequent pair first, and break ties by lowest ids so that training is
    # deterministic. Stale entries stay in the heap and are skipped when popped.
    heap = [(-count, pair) for pair, count in pairs.items()]
    heapq.heapify(heap)
    merges: list[Pair] = []
    while len(merges) < vocabulary - 257 and heap:
        count, pair = heapq.heappop(heap)
        if pairs[pair] != -count or count == 0:
            continue
        new = 256 + len(merges)
        merges.append(pair)
        changed = set()
        for number in words_with_pair.pop(pair):
            word, weight = words[number], weights[number]
            for old in itertools.pairwise(word):
                pairs[old] -= weight
                changed.add(old)
            words[number] = word = merge(word, pair, new)
            for new_pair in itertools.pairwise(word):
                pairs[new_pair] += weight
                words_with_pair[new_pair].add(number)
                changed.add(new_pair)
        for changed_pair in changed:
            if pairs[changed_pair] > 0:
                heapq.heappush(heap, (-pairs[changed_pair], changed_pair))
    return merges


def merge(word: list[int], pair: Pair, new: int) -> list[int]:
    out, index = [], 0
    while index < len(word):
        if index + 1 < len(word) and (word[index], word[index + 1]) == pair:
            out.append(new)
            index += 2
        else:
            out.append(word[index])
            index += 1
    return out


class Tokenizer:
    def __init__(self, merges: Iterable[Sequence[int]], vocabulary: int) -> None:
        self.merges = [(left, right) for left, right in merges]
        self.vocabulary = vocabulary
        self.ranks = {pair: rank for rank, pair in enumerate(self.merges)}
        self.cache: dict[bytes, list[int]] = {}

    def save(self, path: str) -> None:
        with open(path, "w") as file:
            json.dump({"vocabulary": self.vocabulary, "merges": self.merges}, file)
            file.write("\n")

    @staticmethod
    def load(path: str) -> "Tokenizer":
        try:
            with open(path) as file:
                fields = json.load(file)
        except (OSError, ValueError) as error:
            sys.exit(f"{path}: {error}; run `prepare.py train` to create a tokenizer")
        return Tokenizer(fields["merges"], fields["vocabulary"])

    def piece(self, piece: bytes) -> list[int]:
        """Tokenize one piece by applying the merges in the order they were learned."""
        if piece in self.cache:
            return self.cache[piece]
        word = list(piece)
        while len(word) > 1:
            rank = min(self.ranks.get(pair, len(self.ranks)) for pair in itertools.pairwise(word))
            if rank == len(self.ranks):
                break
            word = merge(word, self.merges[rank], 256 + rank)
        self.cache[piece] = word
        return word

    def encode(self, text: str) -> list[int]:
        return [token for piece in pieces(text) for token in self.piece(piece)]

    def decode(self, tokens: Iterable[int]) -> str:
        parts = [bytes([byte]) for byte in range(256)]
        for left, right in self.merges:
            parts.append(parts[left] + parts[right])
        end = self.vocabulary - 1
        chunks = (END.encode() if token == end else parts[token] for token in tokens)
        return b"".join(chunks).decode(errors="replace")


def read_text(path: str, encoding: str) -> str:
    """Read a text file that may be compressed. A byte-order mark overrides `encoding`."""
    try:
        with open(path, "rb") as file:
            data = file.read()
        for start, decompress in (
            (b"\x1f\x8b", gzip.decompress),
            (b"BZh", bz2.decompress),
            (b"\xfd7zXZ", lzma.decompress),
        ):
            if data.startswith(start):
                data = decompress(data)
    except (OSError, EOFError, ValueError, lzma.LZMAError, zlib.error) as error:
        sys.exit(f"{path}: {error}")
    if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        encoding = "utf-16"
    elif data.startswith(codecs.BOM_UTF8):
        encoding = "utf-8-sig"
    remedies = "save the file as UTF-8, or name its encoding, as in --encoding"
    try:
        text = data.decode(encoding)
    except LookupError:
        sys.exit(f"unknown encoding {encoding!r}; expected a name such as windows-1252 or shift_jis")
    except UnicodeDecodeError as error:
        line = 1 + error.object[: error.start].decode(encoding, errors="replace").count("\n")
        sys.exit(f"{path}:{line}: this line is not valid {encoding}; {remedies} windows-1252")
    if "\0" in text[:200]:
        sys.exit(f"{path}: the file is binary, or UTF-16 without a byte-order mark; {remedies} utf-16le")
    return text


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("action", choices=["train", "encode", "decode"])
    parser.add_argument("source")
    parser.add_argument("--vocabulary", type=int, default=4096, help="257 to 65536")
    parser.add_argument("--tokenizer", default="tokenizer.json")
    parser.add_argument("--out", default="train.tokens")
    parser.add_argument("--encoding", default="utf-8", help="the encoding of a text without a byte-order mark")
    parser.add_argument("--documents", action="store_true", help="treat blank lines as document separators")
    options = parser.parse_args()
    if not 257 <= options.vocabulary <= 65536:
        parser.error("--vocabulary must be between 257 and 65536: ids are 16 bits, and 256 are reserved for bytes")
    if options.action == "decode":
        tokens = array("H")
        with open(options.source, "rb") as file:
            tokens.frombytes(file.read())
        if sys.byteorder == "big":
            tokens.byteswap()
        sys.stdout.write(Tokenizer.load(options.tokenizer).decode(tokens))
        return
    text = read_text(options.source, options.encoding)
    if options.action == "train":
        tokenizer = Tokenizer(train(text, options.vocabulary), options.vocabulary)
        tokenizer.save(options.tokenizer)
    else:
        tokenizer = Tokenizer.load(options.tokenizer)
    tokens = array("H")
    for document in re.split(r"(?<=\n)\r?\n", text) if options.documents else [text]:
        tokens.extend(tokenizer.encode(document))
        if options.documents:
            tokens.append(tokenizer.vocabulary - 1)
    number, highest_id = len(tokens), max(tokens, default=0)
    if sys.byteorder == "big":
        tokens.byteswap()
    with open(options.out, "wb") as file:
        tokens.tofile(file)
    size = len(text.encode())
    print(
        f"{options.out}: {number} tokens from {size} bytes, {size / max(number, 1):.2f} bytes per token, "
        f"highest id {highest_id}; set vocabulary = {tokenizer.vocabulary} in the job"
    )


main()
