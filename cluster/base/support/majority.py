"""What a majority is: any two of them share a member."""


def majority_of(members: int) -> int:
    """Return the size of the least majority.

    >>> [majority_of(members) for members in range(1, 6)]
    [1, 2, 2, 3, 3]
    """
    return members // 2 + 1


def is_majority(count: int, members: int) -> bool:
    return count >= majority_of(members)
