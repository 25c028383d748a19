"""The handlers that halt a job, give up an abandoned one, or bring an archived one back."""
