# distutils: language = c++
"""The watch hub's index of watched keys and intervals: a hash table and an interval tree.

Watchers of the same key or interval share one node, an Interest. An event therefore costs one
lookup plus one visit for each distinct interval that contains its key, regardless of the number of
watchers.

Single keys are in a chained hash table. Intervals are in a treap ordered by (key, end). Each tree
node knows which node in its subtree ends last, so a search skips the subtrees that end before the
key: O(log n + found).

Invariants:
1. No two nodes have the same kind, key and end.
2. A node's `ends_last` is the node of its subtree that ends last. FROM_KEY has no end.
3. A node's priority is random and never changes, so the tree's depth does not depend on the order
   in which clients add intervals.
"""

from libc.stdlib cimport calloc, free
from libc.string cimport memcpy

from kvnode._core.bytes.buf cimport kv_load_u64, kv_slice_cmp
from kvnode._core.shared.work cimport count_work
from kvnode.server.gateway.watches.watch_structs cimport FROM_KEY, SINGLE_KEY, xorshift

cdef enum:
    VISITS_PER_WORK = 2  # a visit to a tree node compares up to four keys


cdef Interest *new_node(kv_slice key, kv_slice end, int kind) except NULL:
    cdef Interest *node = <Interest *> calloc(1, sizeof(Interest) + key.n + end.n)
    if node == NULL:
        raise MemoryError
    cdef uint8_t *copy = <uint8_t *> (node + 1)
    memcpy(copy, key.p, key.n)
    if end.n:
        memcpy(copy + key.n, end.p, end.n)
    node.key = kv_slice(copy, key.n)
    node.end = kv_slice(copy + key.n, end.n)
    node.kind = kind
    return node


# --- the tree -----------------------------------------------------------------------------------

cdef inline int end_cmp(const Interest *a, const Interest *b) noexcept nogil:
    if a.kind == FROM_KEY:  # it has no end, so it sorts last
        return 0 if b.kind == FROM_KEY else 1
    if b.kind == FROM_KEY:
        return -1
    return kv_slice_cmp(a.end, b.end)


cdef inline int node_cmp(const Interest *a, const Interest *b) noexcept nogil:
    cdef int order = kv_slice_cmp(a.key, b.key)
    return order if order else end_cmp(a, b)


cdef inline bint ends_after(const Interest *node, kv_slice key) noexcept nogil:
    return node.kind == FROM_KEY or kv_slice_cmp(key, node.end) < 0


cdef inline void set_ends_last(Interest *node) noexcept nogil:
    node.ends_last = node
    if node.left != NULL and end_cmp(node.left.ends_last, node.ends_last) > 0:
        node.ends_last = node.left.ends_last
    if node.right != NULL and end_cmp(node.right.ends_last, node.ends_last) > 0:
        node.ends_last = node.right.ends_last


cdef void split(Interest *node, const Interest *at, Interest **low, Interest **high) noexcept nogil:
    """Splits a tree, which does not contain `at`, into the nodes before and after `at`."""
    if node == NULL:
        low[0] = NULL
        high[0] = NULL
        return
    if node_cmp(node, at) < 0:
        split(node.right, at, &node.right, high)
        low[0] = node
    else:
        split(node.left, at, low, &node.left)
        high[0] = node
    set_ends_last(node)


cdef Interest *merge(Interest *low, Interest *high) noexcept nogil:
    if low == NULL:
        return high
    if high == NULL:
        return low
    if low.priority > high.priority:
        low.right = merge(low.right, high)
        set_ends_last(low)
        return low
    high.left = merge(low, high.left)
    set_ends_last(high)
    return high


cdef Interest *insert(Interest *tree, Interest *node) noexcept nogil:
    if tree == NULL or node.priority > tree.priority:
        split(tree, node, &node.left, &node.right)
        set_ends_last(node)
        return node
    if node_cmp(node, tree) < 0:
        tree.left = insert(tree.left, node)
    else:
        tree.right = insert(tree.right, node)
    set_ends_last(tree)
    return tree


cdef Interest *remove(Interest *tree, Interest *node) noexcept nogil:
    if tree == NULL:
        return NULL
    if tree == node:
        return merge(tree.left, tree.right)
    if node_cmp(node, tree) < 0:
        tree.left = remove(tree.left, node)
    else:
        tree.right = remove(tree.right, node)
    set_ends_last(tree)
    return tree


cdef int find_intervals(Interest *node, kv_slice key, vector[Interest *] &matches) except -1 nogil:
    """Appends the intervals in a tree that contain `key`. Returns how many nodes it visited."""
    cdef int visits = 0
    while node != NULL and ends_after(node.ends_last, key):
        visits += 1 + find_intervals(node.left, key, matches)
        if kv_slice_cmp(node.key, key) > 0:
            break
        if ends_after(node, key):
            matches.push_back(node)
        node = node.right
    return visits


cdef size_t check_tree(Interest *node, Interest *low, Interest *high) except? 0:
    """Asserts invariants 1 and 2 for the tree between `low` and `high`. Returns its size."""
    if node == NULL:
        return 0
    assert low == NULL or node_cmp(low, node) < 0
    assert high == NULL or node_cmp(node, high) < 0
    cdef Interest expected = node[0]
    set_ends_last(&expected)
    assert end_cmp(node.ends_last, expected.ends_last) == 0
    return 1 + check_tree(node.left, low, node) + check_tree(node.right, node, high)


cdef void free_nodes(Interest *node) noexcept:
    """Frees a tree or a hash chain."""
    if node != NULL:
        free_nodes(node.left)
        free_nodes(node.right)
        free_nodes(node.chain)
        free(node)


# --- the index ----------------------------------------------------------------------------------

cdef class InterestIndex:
    """Owns the nodes. The seed makes it hard for clients to choose keys that collide."""

    def __cinit__(self, unsigned long long seed=0):
        self.seed = seed
        self.random = seed ^ 0x9E3779B97F4A7C15
        self.buckets.resize(64)

    def __dealloc__(self):
        free_nodes(self.root)
        for chain in self.buckets:
            free_nodes(chain)

    cdef uint64_t hash_of(self, kv_slice key) noexcept nogil:
        cdef uint64_t h = self.seed ^ (key.n * <uint64_t>0x9E3779B97F4A7C15)
        cdef size_t at = 0
        cdef uint64_t word
        while at < key.n:
            if key.n - at >= 8:
                word = kv_load_u64(key.p + at)
            else:
                word = 0
                memcpy(&word, key.p + at, key.n - at)
            h = (h ^ word) * <uint64_t>0xD6E8FEB86659FD93
            h ^= h >> 32
            at += 8
        h *= <uint64_t>0xD6E8FEB86659FD93
        return h ^ (h >> 29)

    cdef Interest **link_to(self, kv_slice key, uint64_t hash) noexcept nogil:
        """Returns the pointer to a key's node, or the NULL pointer at the end of its chain."""
        cdef Interest **link = &self.buckets[hash & (self.buckets.size() - 1)]
        while link[0] != NULL and (link[0].hash != hash or kv_slice_cmp(link[0].key, key)):
            link = &link[0].chain
        return link

    cdef int grow(self) except -1:
        cdef vector[Interest *] buckets
        cdef size_t mask = 2 * self.buckets.size() - 1
        cdef Interest *node
        buckets.resize(mask + 1)
        for rest in self.buckets:
            while rest != NULL:
                node = rest
                rest = rest.chain
                node.chain = buckets[node.hash & mask]
                buckets[node.hash & mask] = node
        self.buckets.swap(buckets)
        return 0

    cdef Interest *acquire(self, kv_slice key, kv_slice end, int kind) except NULL:
        """Returns a new reference to the node of this key or interval.

        Creates it if necessary.
        """
        cdef Interest *node = self.root
        cdef Interest **link
        cdef Interest probe  # holds the search key; it never enters the index
        if kind == SINGLE_KEY:
            if self.keys >= self.buckets.size():
                self.grow()
            probe.hash = self.hash_of(key)
            link = self.link_to(key, probe.hash)
            if link[0] == NULL:
                link[0] = new_node(key, end, kind)
                link[0].hash = probe.hash
                self.keys += 1
            node = link[0]
        else:
            probe.key = key
            probe.end = end
            probe.kind = kind
            while node != NULL and node_cmp(&probe, node) != 0:
                node = node.left if node_cmp(&probe, node) < 0 else node.right
            if node == NULL:
                node = new_node(key, end, kind)
                node.priority = xorshift(&self.random)
                self.root = insert(self.root, node)
        node.refs += 1
        return node

    cdef void release(self, Interest *node) noexcept:
        """Drops a reference. The last one frees the node."""
        node.refs -= 1
        if node.refs:
            return
        if node.kind == SINGLE_KEY:
            self.link_to(node.key, node.hash)[0] = node.chain
            self.keys -= 1
        else:
            self.root = remove(self.root, node)
        free(node)

    cdef int find(self, kv_slice key) except -1 nogil:
        """Sets `matches` to the watched ranges that contain `key`."""
        cdef Interest *node = self.link_to(key, self.hash_of(key))[0] if self.keys else NULL
        self.matches.clear()
        if node != NULL:
            self.matches.push_back(node)
        cdef int visits = find_intervals(self.root, key, self.matches)
        count_work(visits // VISITS_PER_WORK)
        return 0

    cdef size_t check(self) except? 0:
        """Asserts that the table and the tree are intact.

        Returns the number of watched ranges. For tests.
        """
        cdef size_t keys = 0
        for node in self.buckets:
            while node != NULL:
                assert self.link_to(node.key, self.hash_of(node.key))[0] == node
                keys += 1
                node = node.chain
        assert keys == self.keys
        return keys + check_tree(self.root, low=NULL, high=NULL)
