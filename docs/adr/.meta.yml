# Rank the decision records below the manual in search results.
search:
  boost: 0.2
