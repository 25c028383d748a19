"""The publisher's side of a job: submission, results and the HTML report."""
