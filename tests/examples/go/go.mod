module figure_2

go 1.19
