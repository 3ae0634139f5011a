"""Pages, figures and summaries of speech runs."""
