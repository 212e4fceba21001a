"""The numbers below `LENGTH` in the format of each library, and the ways to read them."""

import functools
import os
import sys
from pathlib import Path

import muster
import torch
from torch.utils.data import DataLoader, IterableDataset

LENGTH = 1024
NUM_FILES = 4
# The samples of one shard in one step.
SIZE = 8
DATA = Path(os.environ["STREAM_DATA"])
# This file has a byte for each sample that this process or one of its workers has read.
READS = Path(os.environ["STREAM_READS"], f"{os.getpid()}.reads")


def decode(number):
    with open(READS, "ab") as file:
        file.write(b".")
    return torch.tensor(int(number))


def numbers(file):
    return range(file * LENGTH // NUM_FILES, (file + 1) * LENGTH // NUM_FILES)


def write():
    import datasets
    import litdata
    import streaming
    import webdataset

    for file in range(NUM_FILES):
        with webdataset.TarWriter(str(DATA / f"{file}.tar")) as writer:
            for number in numbers(file):
                writer.write({"__key__": str(number), "cls": number})
        with streaming.MDSWriter(out=str(DATA / f"mds{file}"), columns={"number": "int"}) as writer:
            for number in numbers(file):
                writer.write({"number": number})
        datasets.Dataset.from_dict({"number": list(numbers(file))}).to_parquet(DATA / f"{file}.parquet")
    for name, rows in ("lit", range(LENGTH)), ("lit0", range(LENGTH // 2)), ("lit1", range(LENGTH // 2, LENGTH)):
        cache = litdata.streaming.Cache(str(DATA / name), chunk_size=64)
        for index, number in enumerate(rows):
            cache[index] = number
        cache.done()
        cache.merge()


def tar_files(shard=0, num_shards=1, **options):
    import webdataset

    files = [str(DATA / f"{file}.tar") for file in range(shard, NUM_FILES, num_shards)]
    return webdataset.WebDataset(files, **{"shardshuffle": False, **options})


def decode_tar(sample):
    return decode(sample["cls"])


def webdataset_seeded():
    return muster.Stream(lambda *shard: DataLoader(tar_files(*shard).shuffle(32, seed=1).map(decode_tar), SIZE))


def webdataset_default():
    return muster.Stream(lambda *shard: DataLoader(tar_files(*shard).shuffle(32).map(decode_tar), SIZE))


def webdataset_shared():
    return DataLoader(tar_files(shardshuffle=4, detshuffle=True, seed=1).map(decode_tar), 2 * SIZE)


def lit_files(name):
    import litdata

    return litdata.StreamingDataset(str(DATA / name), shuffle=True, transform=decode)


def litdata_per_shard():
    import litdata

    def open_shard(shard, _):
        return litdata.StreamingDataLoader(lit_files(f"lit{shard}"), batch_size=SIZE, num_workers=2)

    return muster.Stream(open_shard)


def litdata_plain():
    return DataLoader(lit_files("lit"), 2 * SIZE)


def litdata_loader():
    import litdata

    return litdata.StreamingDataLoader(lit_files("lit"), batch_size=2 * SIZE, num_workers=2)


def mosaic_files(shard=0, num_shards=1, batch_size=2 * SIZE):
    import streaming

    class Numbers(streaming.StreamingDataset):
        def __getitem__(self, index):
            return decode(super().__getitem__(index)["number"])

    folders = [streaming.Stream(local=str(DATA / f"mds{file}")) for file in range(shard, NUM_FILES, num_shards)]
    return Numbers(streams=folders, batch_size=batch_size, shuffle=True, shuffle_block_size=1024)


def mosaic_per_shard():
    return muster.Stream(lambda *shard: DataLoader(mosaic_files(*shard, SIZE), SIZE, num_workers=2))


def mosaic_own_loader():
    import streaming

    return muster.Stream(lambda *shard: streaming.StreamingDataLoader(mosaic_files(*shard, SIZE), batch_size=SIZE))


def mosaic_loader():
    import streaming

    return streaming.StreamingDataLoader(mosaic_files(), batch_size=2 * SIZE)


class Counter(IterableDataset):
    def __init__(self, shard, num_shards):
        self.rows = range(shard, LENGTH, num_shards)
        self.epoch = self.position = 0

    def __iter__(self):
        worker = torch.utils.data.get_worker_info()
        rows = self.rows[worker.id :: worker.num_workers][:: -1 if self.epoch else 1]
        while self.position < len(rows):
            self.position += 1
            yield decode(rows[self.position - 1])

    def set_epoch(self, epoch):
        self.epoch = epoch

    def state_dict(self):
        return {"epoch": self.epoch, "position": self.position}

    def load_state_dict(self, state):
        vars(self).update(state)


def torchdata_loader():
    from torchdata.stateful_dataloader import StatefulDataLoader

    return muster.Stream(lambda *shard: StatefulDataLoader(Counter(*shard), SIZE, num_workers=2))


def torchdata_shared():
    return muster.Stream(functools.cache(torchdata_loader().open))


def parquet_files(shard, num_shards):
    import datasets
    from datasets.distributed import split_dataset_by_node

    rows = datasets.load_dataset("parquet", data_files=str(DATA / "*.parquet"), split="train", streaming=True)
    return split_dataset_by_node(rows, shard, num_shards)


def decoded(rows):
    return DataLoader(rows, SIZE, collate_fn=lambda rows: torch.stack([decode(row["number"]) for row in rows]))


def datasets_in_order():
    return muster.Stream(lambda *shard: decoded(parquet_files(*shard)))


def datasets_shuffled():
    return muster.Stream(lambda *shard: decoded(parquet_files(*shard).shuffle(seed=1, buffer_size=32)))


def datasets_shared():
    return muster.Stream(functools.cache(datasets_shuffled().open))


if __name__ == "__main__":
    globals()[sys.argv[1]]()
