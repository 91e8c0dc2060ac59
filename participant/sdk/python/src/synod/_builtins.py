"""The names that may precede a parenthesis in a query that only reads. They equal the lists in `statements.json`."""

_READING_CALLS = """
    abs against age all and any array array_agg array_length array_position array_to_string as avg between bool_and
    bool_or by cardinality cast ceil char char_length clock_timestamp coalesce concat concat_ws connection_id
    convert convert_tz count curdate currval curtime database date date_add date_format date_part date_sub
    date_trunc datediff decimal decode dense_rank distinct else encode except exists explain extract filter
    first_value floor format found_rows from from_unixtime generate_series get_lock greatest group group_concat
    hashtext having hex if ifnull ilike in index intersect join lag last_insert_id lastval lateral lead least left
    length like limit lower make_date make_interval match materialized max md5 min mod nextval not now nullif
    numeric offset on or over position power rand random rank release_lock replace right round row row_count
    row_number row_to_json select set set_config sha2 sha256 sleep some split_part sqrt string_agg string_to_array
    substr substring sum sysdate then timestamp timestampdiff timezone trim trunc union unix_timestamp unnest upper
    using values varchar version when where
"""
_READING_PREFIXES = "current_ gen_random_ json_ jsonb_ pg_ regexp_ st_ to_ txid_ utc_ uuid"

READING_CALLS = frozenset(_READING_CALLS.split())
READING_PREFIXES = tuple(_READING_PREFIXES.split())
