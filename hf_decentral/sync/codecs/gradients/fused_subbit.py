"""``subbit`` and ``split`` on a GPU: launch the kernels of subbit_kernels.py."""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import accumulate

import torch
from torch import Tensor

from hf_decentral.sync.codecs.gradients import subbit_kernels as kernels
from hf_decentral.sync.codecs.gradients.fused import RESIDUAL_DTYPE, FusedQuantizer, align
from hf_decentral.sync.codecs.gradients.kernel_parts import MOST_PROGRAMS
from hf_decentral.sync.codecs.gradients.tile_table import Tiles

_FUSION = {"enable_fp_fusion": True}  # A decoded product is exact, so this still gives the twin's bits.
_STRIP = {"ROWS": 16, "COLUMNS": 128, **_FUSION}
# A product reads a factor beside each block, so its strips are higher.
_PRODUCT_STRIP = {"ROWS": 64, "COLUMNS": 64, "num_warps": 8, **_FUSION}
_BAND = {"ROWS": 64, "COLUMNS": 32, **_FUSION}
_BLOCK = {"ROWS": 32, "COLUMNS": 128, **_FUSION}  # of decoding
_CHECKED_SIDE = 256
_SIGNS_ALIGNMENT = 8  # it divides the size of a tile's second message


class FusedSubBitQuantizer(FusedQuantizer):
    """Encodes in ten kernels, and decodes one or two messages in one."""

    @staticmethod
    def fits(height: int, width: int) -> bool:
        """Return whether a grid can hold a tile's strips and bands."""
        return max(height / _STRIP["ROWS"], width / _BAND["COLUMNS"]) <= MOST_PROGRAMS

    def encode(
        self,
        tiles: Tensor | Tiles,
        residual: Tensor,
        norms: Tensor,
        basis: Tensor,
        turn: int,
        signs: Tensor | None = None,
    ) -> Tensor:
        """Return the message for ``tiles + residual``, and leave the rest in ``residual``. See the twin."""
        count, height, width = residual.shape
        rank = basis.shape[1]
        strips = count, math.ceil(height / _STRIP["ROWS"])
        product_strips = count, math.ceil(height / _PRODUCT_STRIP["ROWS"])
        bands = count, math.ceil(width / _BAND["COLUMNS"])
        squares = basis.new_empty(*strips, 4)
        weights, means = basis.new_empty(2, count, height)
        scales = basis.new_empty(count, width)
        left = basis.new_empty(count, rank, height)
        right, projector = basis.new_empty(2, count, rank, width)
        inverse_gram = basis.new_empty(count, rank, rank)
        size = self._message_bytes
        message = basis.new_empty(count, size, dtype=torch.uint8)
        _, row_scales, column_scales, bits, units, words, padding = torch.split(message, self.twin.fields, 1)
        first_signs, _, has_signs = self._list_sign_arguments([] if signs is None else [signs])
        inputs = *self._list_tile_arguments(Tiles.of(tiles)), residual, first_signs, has_signs, norms, squares
        scaled = residual, weights, scales
        factors = projector, inverse_gram, units, words, size, rank, height, width
        sent_rows = message, row_scales, column_scales, bits, size, self.twin.find_first_row(turn)

        with torch.cuda.device_of(residual):  # type: ignore[no-untyped-call]
            kernels.measure_norms[strips](*inputs, height, width, **_STRIP)
            flags = padding if padding.numel() else message, padding.shape[1], size
            kernels.add_gradient[strips](*inputs, weights, *flags, height, width, **_STRIP)
            kernels.fit_columns[bands](*scaled, height, width, **_BAND)
            for start, stride in (basis, self.twin.first_stride), (right, 1):
                samples = count, math.ceil(product_strips[1] / stride)
                sizes = stride, rank, height, width
                kernels.find_left[samples](*scaled, left, start, self.twin.noise, *sizes, **_PRODUCT_STRIP)
                kernels.find_right[bands](*scaled, left, right, *sizes, **_BAND)
            kernels.send_right[(count,)](scales, right, basis, *factors, COLUMNS=64, num_warps=8, **_FUSION)
            kernels.send_left[product_strips](residual, weights, means, *factors, **_PRODUCT_STRIP)
            kernels.send_rows[bands](residual, means, *sent_rows, self.twin.period, height, width, **_BAND)
        return message

    def decode_into(
        self,
        target: Tiles,
        messages: Sequence[Tensor],
        weight: float,
        factor: float,
        checksum: Tensor,
        signs: Sequence[Tensor] = (),
    ) -> None:
        """Write the sum of one or two messages and of their ``signs``, times ``weight`` and ``factor``."""
        height = self._height
        width = self._width
        block = _BLOCK
        grid = len(messages[0]), math.ceil(height / block["ROWS"]), math.ceil(width / block["COLUMNS"])
        aligned = [align(message, 4) for message in messages]
        received = aligned[0], aligned[-1], len(aligned), *self._list_sign_arguments(signs)
        starts = list(accumulate(self.twin.fields))[1:5]
        sizes = self._message_bytes, self.twin.period, len(self.twin.noise), height, width
        with torch.cuda.device_of(messages[0]):  # type: ignore[no-untyped-call]
            kernels.decode_block[grid](
                *self._list_tile_arguments(target),
                *received,
                checksum,
                *starts,
                *sizes,
                float(weight),
                float(factor),
                **block,
            )
        torch.autograd.graph.increment_version(target.tensors)  # as torch's own copy would

    def _list_sign_arguments(self, signs: Sequence[Tensor]) -> tuple[Tensor | None, Tensor | None, int]:
        """Return two senders' second messages, and whether there are any. ``subbit`` never has them."""
        return None, None, 0

    def matches_twin(self) -> bool:
        """Check on small tiles, since large ones would take gigabytes. All shapes share their kernels."""
        height, width = (min(side, _CHECKED_SIDE + side % 16) for side in (self._height, self._width))
        return type(self)(self._format, height, width, self._device)._check_messages()

    def _check_messages(self) -> bool:
        return super().matches_twin()


class FusedSplitQuantizer(FusedSubBitQuantizer):
    """Also encodes the second message of ``split``, in two kernels."""

    def encode_signs(self, tiles: Tensor) -> Tensor:
        """Return the second message for a residual, which stays unchanged."""
        count, height, width = tiles.shape
        means = tiles.new_empty(count, height, dtype=torch.float32)
        size = self._format.count_residual_bits(height, width) // 8
        signs = tiles.new_empty(count, size, dtype=torch.uint8)
        strips = count, math.ceil(height / _STRIP["ROWS"])
        bands = count, math.ceil(width / _BAND["COLUMNS"])
        with torch.cuda.device_of(tiles):  # type: ignore[no-untyped-call]
            kernels.measure_rows[strips](tiles, means, height, width, **_STRIP)
            kernels.send_signs[bands](tiles, means, signs, height, width, **_BAND | {"ROWS": 32})
        return signs

    def add_signs_(self, tiles: Tensor, signs: Tensor, weight: float = 1.0) -> Tensor:
        """Add one sender's second message to a residual, and return that."""
        count, height, width = tiles.shape
        strips = count, math.ceil(height / _STRIP["ROWS"])
        with torch.cuda.device_of(tiles):  # type: ignore[no-untyped-call]
            kernels.add_signs[strips](
                tiles, align(signs, _SIGNS_ALIGNMENT), float(weight), height, width, **_STRIP
            )
        return tiles

    def decode_with_signs(self, messages: Sequence[Tensor], signs: Sequence[Tensor]) -> Tensor:
        """Return the mean of one or two senders' first messages, and of the signs that they apply."""
        tiles = messages[0].new_empty(len(messages[0]), self._height, self._width, dtype=torch.float32)
        self.decode_into(Tiles.of(tiles), messages, 1 / len(messages), 1.0, tiles.new_empty(1), signs)
        return tiles

    def _list_sign_arguments(self, signs: Sequence[Tensor]) -> tuple[Tensor | None, Tensor | None, int]:
        if not signs:
            unread = self._no_table.view(torch.uint8)
            return unread, unread, 0
        aligned = [align(message, _SIGNS_ALIGNMENT) for message in signs]
        return aligned[0], aligned[-1], 1

    def _check_messages(self) -> bool:
        """Return also whether both messages decode to the twin's bits, and add up to their input."""
        tiles = self._draw_sample()
        located = self._locate_sample(tiles, torch.float32, 0)
        before = tiles.flip(0)
        residual = before.to(RESIDUAL_DTYPE)
        signs = self.encode_signs(residual)
        rest = self.add_signs_(residual.clone(), signs, -1.0)
        message = self.encode(located, residual, **self._format.make_state(residual), turn=0, signs=signs)
        total = self.twin.decode_with_signs([message], [signs]) + residual
        checks = [bool(rest.float().norm() < 0.7 * before.norm())]
        checks.append(torch.allclose(total, tiles + before, rtol=0, atol=0.1))
        for messages, sent in ([message, message.flip(0)], [signs, signs.flip(0)]), ([message], [signs]):
            self.decode_into(located, messages, 1 / len(messages), 1.0, tiles.new_empty(1), sent)
            checks.append(self._holds(located, self.twin.decode_with_signs(messages, sent)))
        return all(checks) and super()._check_messages()
