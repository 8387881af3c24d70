"""Text processing for the example agents. This package does not depend on streammesh.

"Clean text" is a sequence of single-line paragraphs separated by blank lines. Headings and list items are paragraphs.
"""
