"""The views of the history: saved questions, SQL, closed incidents, reports, the review and the audit."""
